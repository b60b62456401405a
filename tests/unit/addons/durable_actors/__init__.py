"""Durable actors without Ray, on a store in memory."""
