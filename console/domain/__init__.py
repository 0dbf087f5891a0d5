"""The console's data types and logic that depend on neither Django nor other console packages."""
