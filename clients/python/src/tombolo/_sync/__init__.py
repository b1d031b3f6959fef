"""The synchronous client. Apart from `io`, generate.py writes it from `_async`."""
