"""The watch page, which shows changes of keys as they happen."""
