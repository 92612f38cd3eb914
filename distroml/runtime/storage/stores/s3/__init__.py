"""S3 and compatible servers: client, credentials, uploads and conditional writes."""
