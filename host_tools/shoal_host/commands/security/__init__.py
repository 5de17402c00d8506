"""The commands that manage access tokens, the certificate authority and join tokens.

They work on files of this machine. Only enrolment uses the network.
"""
