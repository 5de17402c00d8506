"""What shoal offers beyond the event store, one folder each. The node runs without any of them.

In each folder, `feature` implements `shoal.http.feature.Feature`. No feature imports another.
"""
