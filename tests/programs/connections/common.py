"""What the programs in this folder share."""


def is_closed(connection):
    connection.settimeout(0.01)
    try:
        while connection.recv(1000):
            pass
    except TimeoutError:
        return False
    except ConnectionError:
        pass
    return True
