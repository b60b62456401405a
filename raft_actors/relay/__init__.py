"""The relay: an actor on the clients' node that forwards many of their calls to a remote server in one Ray call.

That saves CPU time when many processes of one node are busy. In the order of a call:

- route.py, in the client: decides whether the call goes through the relay.
- actor.py and forwarder.py, in the relay: gather calls into a *bundle*, and pass the answers back.
- relayed_calls.py, in the server: runs the calls of a bundle.
- bundles.py, in all three: the format of a bundle.

The keeper creates the actor (cluster/keeper/relays.py).
"""
