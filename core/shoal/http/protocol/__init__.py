"""What all routes share: routing, authentication, parsing, encoding, and limits on connections and memory.

Nothing here knows a particular route.
"""
