"""The watch page, which shows changes of keys as they happen.

The WebSocket sends a frame only after the browser has confirmed the previous one. After a
reconnect, the watch continues from its last revision.
"""
