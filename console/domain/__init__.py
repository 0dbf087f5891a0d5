"""Values and logic of the console. Imports neither Django nor any other part of the console."""
