"""Arguments, output formats and terminal handling of kvctl and kvutl (spec/tools.md)."""
