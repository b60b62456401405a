"""The messages of `kv.send`: when each one is due, and who is asked to apply it.

- addresses.py: what `kv.send` needs to know of an entity's method.
- schedule.py: the order of deliveries, and the pauses after failures. It has no threads and no clock.
- dispatcher.py: the threads that watch the stored messages, and start the deliveries.
- backlog.py: waits until no message is due.
- repairing.py: lists the stored messages for an operator, and repeats or removes one.

Nothing here decides whether a message takes effect: messages/delivery.py does. See docs/internals/design/entities.md.
"""
