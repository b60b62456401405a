"""The product as a new user meets it: on several builds of Python, installed in several ways, and not as root."""
