"""A disk that loses power: it records all writes, and builds the directories that a power cut could leave."""
