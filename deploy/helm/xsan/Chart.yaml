apiVersion: v2
name: xsan
description: A secure XSAN cluster on the hosts of Kubernetes, with its CSI driver and storage classes
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.29.0-0"
