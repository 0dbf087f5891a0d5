"""The pages that configure where notifications about cluster problems are sent."""
