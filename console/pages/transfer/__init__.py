"""The pages that export keys, and that restore, copy, import, move and delete many keys."""
