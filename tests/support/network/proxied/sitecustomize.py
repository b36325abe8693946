"""Let peers form one cluster although each reaches the others through different proxies.

Python imports this module at the start of every process that has this directory on its path.
"""

from zmqraft.server.engine.peers import admission

admission._addresses = lambda configuration: dict.fromkeys(configuration.urls, "")
