# Terraform refuses to destroy it while it has objects.
resource "aws_s3_bucket" "checkpoints" {
  bucket = "${var.name}-checkpoints-${module.cluster.suffix}"
}

resource "aws_s3_bucket_public_access_block" "checkpoints" {
  bucket                  = aws_s3_bucket.checkpoints.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

# Nothing expires: only the cluster knows which checkpoints are committed, and an old one may be a job's last.
resource "aws_s3_bucket_lifecycle_configuration" "checkpoints" {
  bucket = aws_s3_bucket.checkpoints.id
  rule {
    id     = "abandoned-uploads"
    status = "Enabled"
    filter {}
    abort_incomplete_multipart_upload {
      days_after_initiation = 2
    }
  }
  rule {
    id     = "cheaper-when-old"
    status = "Enabled"
    filter {}
    transition {
      days          = 30
      storage_class = "INTELLIGENT_TIERING"
    }
  }
}

resource "aws_s3_bucket" "setup" {
  bucket = "${var.name}-setup-${module.cluster.suffix}"
}

resource "aws_s3_bucket_public_access_block" "setup" {
  bucket                  = aws_s3_bucket.setup.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_object" "files" {
  for_each    = module.cluster.files
  bucket      = aws_s3_bucket.setup.id
  key         = each.key
  source      = each.value
  source_hash = filesha256(each.value)
}

resource "aws_s3_object" "texts" {
  for_each = module.cluster.texts
  bucket   = aws_s3_bucket.setup.id
  key      = each.key
  content  = each.value
}

resource "aws_s3_object" "pools" {
  bucket = aws_s3_bucket.setup.id
  key    = "voters/pools.json"
  content = jsonencode({
    for name, pool in module.cluster.pools : name => merge(pool, {
      machine = { template = aws_launch_template.pool[name].id }
    })
  })
}
