"""Brings a member back after damage, a lost quorum or a restore.

repair.py             replaces damaged or outdated files with the other members' data
known_history.py      checks before a repair that the others have all of this member's data
disk_space.py         estimates the free space that a repair or a new member needs
remedy.py             chooses the advice if a repair is impossible
force_new_cluster.py  lets one member continue alone
forced_marker.py      refuses a --force-new-cluster that was left in the settings
history_snapshot.py   saves the history that a forced start compacts
restored_data.py      recognizes a restored data directory"""
