"""The benchmark of an overload behind nginx and HAProxy: ``make bench NAME=proxies``."""
