"""The asyncio client, and the source of the synchronous one: run generate.py after a change."""
