"""Where the files of datasets lie: directories, buckets and the hub of Hugging Face."""
