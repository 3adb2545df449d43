apiVersion: v2
name: dfs
description: In-memory ReadWriteMany volumes with enforced sizes, snapshots and instant clones
version: 0.8.0
appVersion: 0.8.0
# Older kubelets send an HTTP/2 authority that the driver's gRPC library rejects.
kubeVersion: ">=1.26.0-0"
