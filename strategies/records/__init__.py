"""What the ServerApp records about a run: its folder, its log and its verdict."""
