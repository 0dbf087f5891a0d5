"""HTTP handlers on the client and peer ports: health, metrics, the JSON gateway."""
