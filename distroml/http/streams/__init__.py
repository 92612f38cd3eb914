"""Live streams of job events: their messages, resumable cursors, and delivery by WebSocket or SSE."""
