"""Code that all pages share: access control, layout, errors, template tags, WebSockets."""
