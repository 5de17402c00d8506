"""Authentication and authorisation: certificates for nodes, and access tokens for clients."""
