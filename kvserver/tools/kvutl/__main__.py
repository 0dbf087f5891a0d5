"""`python -m kvserver.tools.kvutl`."""

from kvserver.tools.kvutl.main import main

main()
