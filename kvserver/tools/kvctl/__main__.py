"""`python -m kvserver.tools.kvctl`."""

from kvserver.tools.kvctl.main import main

main()
