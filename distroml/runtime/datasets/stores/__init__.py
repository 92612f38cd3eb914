"""Where the files of datasets are stored: directories, buckets and the Hugging Face Hub."""
