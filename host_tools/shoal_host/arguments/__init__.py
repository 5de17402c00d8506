"""Options and argument types that several commands share, and the deprecated spellings of earlier releases."""
