"""The differential test of durable actors: one class, run plainly and run durably with crashes, must agree.

classes.py has the classes, subjects.py their calls, driver.py runs the durable class and records a history, and
oracle.py decides whether the plain class could have produced that history.
"""
