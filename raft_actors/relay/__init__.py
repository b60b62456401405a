"""The relay: an actor on the clients' node that forwards many of their calls to a remote server in one Ray call.

That saves CPU time when many processes of one node are busy (docs/internals/adr/0035). client/relay_route.py decides
when a client uses the relay, and application/relayed_calls.py is the server's side.
"""
