terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws", version = "~> 6.0" }
  }
}

provider "aws" {
  region                      = "us-east-1"
  s3_use_path_style           = true
  skip_credentials_validation = true
  skip_requesting_account_id  = true
  skip_metadata_api_check     = true
}

variable "tags" {
  type    = map(string)
  default = {}
}

resource "aws_s3_bucket" "it" {
  bucket        = "managed"
  tags          = var.tags
  force_destroy = true
}

resource "aws_s3_bucket_versioning" "it" {
  bucket = aws_s3_bucket.it.id
  versioning_configuration { status = "Enabled" }
}

resource "aws_s3_bucket_lifecycle_configuration" "it" {
  bucket = aws_s3_bucket_versioning.it.bucket
  rule {
    id     = "tmp"
    status = "Enabled"
    filter { prefix = "tmp/" }
    expiration { days = 7 }
  }
  rule {
    id     = "all"
    status = "Enabled"
    filter {}
    expiration { expired_object_delete_marker = true }
    noncurrent_version_expiration {
      noncurrent_days           = 30
      newer_noncurrent_versions = 3
    }
    abort_incomplete_multipart_upload { days_after_initiation = 2 }
  }
  rule {
    id     = "large"
    status = "Disabled"
    filter {
      and {
        prefix                   = "logs/"
        tags                     = { class = "debug" }
        object_size_greater_than = 1024
      }
    }
    expiration { date = "2999-01-01T00:00:00Z" }
  }
}

resource "aws_s3_bucket_cors_configuration" "it" {
  bucket = aws_s3_bucket.it.id
  cors_rule {
    allowed_methods = ["GET", "PUT"]
    allowed_origins = ["https://a.test"]
    max_age_seconds = 60
  }
}

resource "aws_s3_bucket_policy" "it" {
  bucket = aws_s3_bucket_public_access_block.it.bucket
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Principal = "*", Action = "s3:GetObject", Resource = "${aws_s3_bucket.it.arn}/public/*" }]
  })
}

resource "aws_s3_bucket_public_access_block" "it" {
  bucket            = aws_s3_bucket.it.id
  block_public_acls = true
}

resource "aws_s3_bucket_ownership_controls" "it" {
  bucket = aws_s3_bucket.it.id
  rule { object_ownership = "BucketOwnerEnforced" }
}

resource "aws_s3_object" "it" {
  bucket  = aws_s3_bucket_versioning.it.bucket
  key     = "public/a"
  content = "a"
  tags    = var.tags
}
