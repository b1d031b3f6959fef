#!/bin/sh
# Uses Tombolo's gRPC API with grpcurl: examples/grpcurl.sh [localhost:7101]
# The server describes its API by reflection. In grpcurl's JSON, keys and values are base64.
set -eu
node="${1:-localhost:7101}"
key="$(printf greeting/grpcurl | base64)"
value="$(printf hello | base64)"

grpcurl -plaintext "$node" list
grpcurl -plaintext -d '{"namespace": "default", "key": "'"$key"'", "value": {"data": "'"$value"'"}}' \
    "$node" tombolo.v1.KvService/Put
grpcurl -plaintext -d '{"namespace": "default", "key": "'"$key"'"}' "$node" tombolo.v1.KvService/Get
