"""Installs and tries the package as a new user would: on several builds of Python, in several ways, not as root."""
