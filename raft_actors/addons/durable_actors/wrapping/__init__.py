"""Turns the user's class into a durable class, and joins the runtime with messages and write-behind.

- wrappers.py: replaces `__init__` and each method by a wrapper, and starts an instance for each new object.
- slots.py: lets code outside the object read and assign the attributes of a class with `__slots__`.
- ray_methods.py: adapts the subclass that Ray makes of the class, and adds the methods that the user has not written.
"""
