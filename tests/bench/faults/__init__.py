"""What clients notice when nodes fail, and while operators work on them."""
