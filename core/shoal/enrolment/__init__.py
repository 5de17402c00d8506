"""Enrolment, in which a new node uses a join token to get its certificate.

This package contains the tokens, the protocol's messages, its client (`applicant`) and its server (`signer`).
"""
