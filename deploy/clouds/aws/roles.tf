data "aws_caller_identity" "own" {}

locals {
  arn = "arn:${data.aws_partition.own.partition}"
  ec2 = "${local.arn}:ec2:${var.region}:${data.aws_caller_identity.own.account_id}"

  of_all_nodes = [
    {
      Effect   = "Allow"
      Action   = ["s3:ListBucket", "s3:ListBucketMultipartUploads"]
      Resource = [aws_s3_bucket.checkpoints.arn]
    },
    {
      Effect   = "Allow"
      Action   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
      Resource = ["${aws_s3_bucket.checkpoints.arn}/*"]
    },
    {
      Effect   = "Allow"
      Action   = ["s3:GetObject"]
      Resource = ["${aws_s3_bucket.setup.arn}/hosts/*"]
    },
    {
      # Session Manager. AWS's own policy for it would also let jobs read the account's parameters.
      Effect   = "Allow"
      Action   = ["ssm:UpdateInstanceInformation", "ssmmessages:CreateControlChannel", "ssmmessages:CreateDataChannel", "ssmmessages:OpenControlChannel", "ssmmessages:OpenDataChannel"]
      Resource = ["*"]
    },
  ]

  of_voters = [
    {
      Effect   = "Allow"
      Action   = ["s3:GetObject"]
      Resource = ["${aws_s3_bucket.setup.arn}/voters/*"]
    },
    {
      Effect   = "Allow"
      Action   = ["ec2:DescribeInstances"]
      Resource = ["*"]
    },
    {
      Effect = "Allow"
      Action = ["ec2:RunInstances"]
      Resource = concat(
        [for subnet in aws_subnet.hosts : subnet.arn],
        [aws_security_group.nodes.arn, "${local.arn}:ec2:${var.region}::image/*", "${local.arn}:ec2:${var.region}::snapshot/*"],
        [for kind in ["launch-template", "network-interface", "spot-instances-request", "volume"] : "${local.ec2}:${kind}/*"],
      )
    },
    {
      Effect    = "Allow"
      Action    = ["ec2:RunInstances"]
      Resource  = ["${local.ec2}:instance/*"]
      Condition = { StringEquals = { "aws:RequestTag/distroml-cluster" = var.name } }
    },
    {
      Effect    = "Allow"
      Action    = ["ec2:CreateTags"]
      Resource  = ["${local.ec2}:*/*"]
      Condition = { StringEquals = { "ec2:CreateAction" = "RunInstances" } }
    },
    {
      # Voters have no pool.
      Effect   = "Allow"
      Action   = ["ec2:TerminateInstances"]
      Resource = ["${local.ec2}:instance/*"]
      Condition = {
        StringEquals = { "aws:ResourceTag/distroml-cluster" = var.name }
        Null         = { "aws:ResourceTag/distroml-pool" = "false" }
      }
    },
    {
      Effect   = "Allow"
      Action   = ["iam:PassRole"]
      Resource = [aws_iam_role.node["host"].arn]
    },
    {
      # An account's first spot instance makes this role.
      Effect    = "Allow"
      Action    = ["iam:CreateServiceLinkedRole"]
      Resource  = ["*"]
      Condition = { StringEquals = { "iam:AWSServiceName" = "spot.amazonaws.com" } }
    },
  ]
}

resource "aws_iam_role" "node" {
  for_each = toset(["voter", "host"])
  name     = "${var.name}-${each.key}-${module.cluster.suffix}"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })
}

resource "aws_iam_instance_profile" "node" {
  for_each = aws_iam_role.node
  name     = each.value.name
  role     = each.value.name
}

resource "aws_iam_role_policy" "node" {
  for_each = aws_iam_role.node
  name     = "node"
  role     = each.value.id
  policy   = jsonencode({ Version = "2012-10-17", Statement = local.of_all_nodes })
}

resource "aws_iam_role_policy" "voter" {
  name   = "voter"
  role   = aws_iam_role.node["voter"].id
  policy = jsonencode({ Version = "2012-10-17", Statement = local.of_voters })
}
