"""Enrolment, in which a new node (`applicant`) presents a join token to a `signer` to get its certificate.

This package has the exchange and the join tokens. The certificates themselves belong in `shoal.security`.
"""
