"""Runs a cluster, its console and a backup under a steady load, and reports what grows.

deployment.py  the processes, and their measurements
load.py        the clients
growth.py      the verdict on the samples
plot.py        the samples as a picture
__main__.py    `make soak`
"""
