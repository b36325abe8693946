"""Let peers form one cluster although each knows the others by the urls of different proxies.

Python imports this module at the start of every process that has this directory on its path.
"""

from zmqraft.server.engine.peers import admission

admission._addresses = lambda configuration: dict.fromkeys(configuration.urls, "")
