"""The console's views, forms and URLs, in one package for each group of pages."""
