"""The time and the bytes of exchanges: codecs, means over slow links, and overlap."""
