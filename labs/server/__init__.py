"""Components shared by all lab servers."""
