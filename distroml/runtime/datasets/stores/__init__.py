"""Where the files of datasets lie: directories and buckets."""
