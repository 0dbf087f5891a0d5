"""The commands that read past changes: `history`, `diff`, `undelete`, `blame` and `log`."""
