"""The job's page as one HTML file: the requests that it needs, and the file that replays their answers."""
