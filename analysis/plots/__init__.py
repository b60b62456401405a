"""Matplotlib figures of a recorded run, and the HTML report that contains them."""
