"""The commands that manage access tokens, the certificate authority and join tokens in local files."""
