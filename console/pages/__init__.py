"""Views, forms and URLs, one package for each area of the console."""
