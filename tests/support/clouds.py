"""Settings that redirect requests for clouds and accounts to a closed port of this machine."""

_CLOSED = "127.0.0.1:9"

NOWHERE = {
    "STORAGE_EMULATOR_HOST": f"http://{_CLOSED}",
    "TENSORSTORE_GCS_HTTP_URL": f"http://{_CLOSED}",
    "GOOGLE_AUTH_TOKEN_FOR_TESTING": "test",  # else TensorStore searches for an account
    "GCE_METADATA_ROOT": _CLOSED,
    "GCE_METADATA_HOST": _CLOSED,
    "GCE_METADATA_IP": _CLOSED,
    "NO_GCE_CHECK": "true",
    "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",  # avoids a request
    "AWS_ENDPOINT_URL": f"http://{_CLOSED}",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://{_CLOSED}",
}
