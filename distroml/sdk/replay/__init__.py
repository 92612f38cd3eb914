"""``distroml replay`` without torch: it fetches what a job's steps depend on, and starts the process that computes them."""
