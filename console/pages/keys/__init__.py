"""The key browser and editor.

A request reads one page of keys or one level of the tree, so its cost doesn't depend on the number
of keys. An open page polls the revisions, and updates when they change (static/pages/live.js).
"""
