"""Code that all pages share: access control, layout, errors, forms, WebSockets."""
