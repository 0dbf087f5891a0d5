"""The pages that show past versions of keys and restore them."""
