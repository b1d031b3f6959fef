apiVersion: v2
name: tombolo
description: One region of Tombolo, a key-value database for several regions
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"
