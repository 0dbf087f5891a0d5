"""One module per target; each has `async def run(choose, directory)`."""
