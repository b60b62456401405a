"""The Unix socket between a client and a server or relay on the same node. A call on it is cheaper than a Ray call.

server_link.py is the client's end, and client_listener.py is the end of the server or relay.
"""
