"""The calls between launchers: their key, their framing, and the thread that makes and answers them."""
