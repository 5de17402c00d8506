"""The names of the streams and subjects that one cluster uses in NATS."""

from __future__ import annotations


class Names:
    """A cluster's NATS stream and subject names. Each contains the cluster id, so permissions can isolate clusters."""

    def __init__(self, cluster_id: str, domain: str | None = None) -> None:
        self.cluster_id = cluster_id
        self.api = "$JS.API" if domain is None else f"$JS.{domain}.API"
        self.stream = f"shoal-{cluster_id}"
        self.bucket = f"shoal-{cluster_id}"
        self.bucket_stream = f"OBJ_{self.bucket}"
        # The attributes below are prefixes of NATS subjects.
        self.log = f"shoal.{cluster_id}"  # The stream stores `log.KIND`.
        self.live = f"shoal-live.{cluster_id}"  # NATS republishes each stored message under this prefix.
        self.beat = f"shoal-beat.{cluster_id}"  # Heartbeats, which are not stored.
        self.forward = f"shoal-pass.{cluster_id}"  # Node-to-node requests, which NATS does not store.
        self.inbox = f"shoal-inbox.{cluster_id}"  # Responses.
        # The object store keeps chunks under `<objects>.C.<id>` and metadata under `<objects>.M.<name>`.
        self.objects = f"$O.{self.bucket}"
