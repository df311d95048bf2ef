"""ringkv side by side with PostgreSQL, MongoDB, Redis Cluster, etcd and memcached."""
