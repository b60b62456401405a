"""Stores the messages of `kv.send`, and delivers each one to its target when it is due.

For example, `kv.send(self.remind, delay_s=60)` adds a key to the sender's commit. A minute later a dispatcher, which
watches such keys, asks the message's target to run `remind`. One commit then saves the method's changes and deletes the
key. The target is the sender itself, or an entity: one of the many durable objects that share a process (entities/).
The safety argument is in docs/internals/safety.md#entities-and-messages.

- stored.py: the keys and the values of the stored messages.

Sending:

- sending.py: checks the arguments of `kv.send` and `kv.cancel_timer`, and builds the change of the key.
- addresses.py: what `kv.send` needs to know of an entity's method.
- init_messages.py: which messages of `__init__` are sent for a state that exists already. It also deletes the messages
  that an interrupted deletion has left.

Deciding when a message runs:

- schedule.py: the order of deliveries, and the back-off after failures: `Schedule.put` decides it for a message whose
  method has raised, and `Schedule.note_target_failed` for a target that cannot take a call. No threads and no clock.
- dispatcher.py: the threads that watch the stored messages, and start the deliveries.
- own_messages.py: the dispatcher of a durable actor or object that sends messages to itself.

Deciding whether a message takes effect:

- delivery.py: runs the method and deletes the key in one commit, or stores the failed attempt.
- lock_waits.py: cancels a message's method that would wait for ever for an `asyncio.Lock`.
- blocked_calls.py: warns of a method that keeps other calls waiting.
- error_text.py: the text that is stored for a method's exception.

For callers:

- backlog.py: waits until no message is due. An operator's tools are in the folder admin/.
"""
