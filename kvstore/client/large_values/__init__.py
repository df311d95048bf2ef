"""Values that are stored in parts: uploads, downloads, appends, and keys as files."""
