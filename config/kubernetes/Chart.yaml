apiVersion: v2
name: shoal
description: Lazy-loading container images for containerd, fetched from the registry once per cluster
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
