"""Enrolment, in which a new node (`applicant`) presents a join token to a `signer` to get its certificate."""
