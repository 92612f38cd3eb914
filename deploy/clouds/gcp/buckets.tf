# Terraform refuses to destroy it while it has objects.
resource "google_storage_bucket" "checkpoints" {
  name                        = "${var.name}-checkpoints-${module.cluster.suffix}"
  location                    = var.region
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
  # Or each checkpoint that a job replaces would be billed for another week.
  soft_delete_policy {
    retention_duration_seconds = 0
  }
  # Nothing is deleted: only the cluster knows which checkpoints are committed, and an old one may be a job's last.
  lifecycle_rule {
    condition {
      age = 2
    }
    action {
      type = "AbortIncompleteMultipartUpload"
    }
  }
  lifecycle_rule {
    condition {
      age                   = 30
      matches_storage_class = ["STANDARD"]
    }
    action {
      type          = "SetStorageClass"
      storage_class = "NEARLINE"
    }
  }
}

resource "google_storage_bucket" "setup" {
  name                        = "${var.name}-setup-${module.cluster.suffix}"
  location                    = var.region
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
}

resource "google_storage_bucket_object" "files" {
  for_each       = module.cluster.files
  bucket         = google_storage_bucket.setup.name
  name           = each.key
  source         = each.value
  source_md5hash = filemd5(each.value)
}

resource "google_storage_bucket_object" "texts" {
  for_each   = module.cluster.texts
  bucket     = google_storage_bucket.setup.name
  name       = each.key
  content    = each.value
  depends_on = [google_storage_bucket_iam_binding.setup]
}

resource "google_storage_bucket_object" "pools" {
  bucket = google_storage_bucket.setup.name
  name   = "voters/pools.json"
  content = jsonencode({
    for name, pool in module.cluster.pools : name => merge(pool, {
      machine = { template = google_compute_instance_template.pool[name].id, zone = var.pools[name].zone }
    })
  })
}
