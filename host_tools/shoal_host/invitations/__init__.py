"""Grows a cluster with `shoal cluster invite` and `shoal cluster join`, on top of the enrolment of nodes."""
