"""The infrastructure that all routes share.

It covers routing, authentication, parsing of requests, encoding of responses, and limits on connections and memory. No
route is defined here.
"""
