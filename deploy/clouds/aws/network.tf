# No machine has a public address. Packages come through one NAT gateway, and the buckets are reached without it.

resource "aws_vpc" "own" {
  cidr_block           = var.network
  enable_dns_hostnames = true
  tags                 = { Name = var.name }
}

resource "aws_subnet" "voters" {
  for_each          = { for index, zone in var.zones : zone => index }
  vpc_id            = aws_vpc.own.id
  availability_zone = each.key
  cidr_block        = cidrsubnet(var.network, 3, each.value)
  tags              = { Name = "${var.name}-voters-${each.key}" }
}

# Apart from the voters, so that no host takes the address of one that is being replaced.
resource "aws_subnet" "hosts" {
  for_each          = { for index, zone in var.zones : zone => index }
  vpc_id            = aws_vpc.own.id
  availability_zone = each.key
  cidr_block        = cidrsubnet(var.network, 3, 4 + each.value)
  tags              = { Name = "${var.name}-hosts-${each.key}" }
}

resource "aws_subnet" "gateway" {
  vpc_id            = aws_vpc.own.id
  availability_zone = var.zones[0]
  cidr_block        = cidrsubnet(var.network, 3, 7)
  tags              = { Name = "${var.name}-gateway" }
}

resource "aws_internet_gateway" "own" {
  vpc_id = aws_vpc.own.id
}

resource "aws_route_table" "gateway" {
  vpc_id = aws_vpc.own.id
}

resource "aws_route" "internet" {
  route_table_id         = aws_route_table.gateway.id
  destination_cidr_block = "0.0.0.0/0"
  gateway_id             = aws_internet_gateway.own.id
}

resource "aws_route_table_association" "gateway" {
  subnet_id      = aws_subnet.gateway.id
  route_table_id = aws_route_table.gateway.id
}

resource "aws_eip" "nat" {
  domain = "vpc"
}

resource "aws_nat_gateway" "own" {
  subnet_id     = aws_subnet.gateway.id
  allocation_id = aws_eip.nat.id
  depends_on    = [aws_route.internet, aws_route_table_association.gateway]
}

resource "aws_route_table" "private" {
  vpc_id = aws_vpc.own.id
}

resource "aws_route" "nat" {
  route_table_id         = aws_route_table.private.id
  destination_cidr_block = "0.0.0.0/0"
  nat_gateway_id         = aws_nat_gateway.own.id
}

resource "aws_route_table_association" "voters" {
  for_each       = aws_subnet.voters
  subnet_id      = each.value.id
  route_table_id = aws_route_table.private.id
}

resource "aws_route_table_association" "hosts" {
  for_each       = aws_subnet.hosts
  subnet_id      = each.value.id
  route_table_id = aws_route_table.private.id
}

resource "aws_vpc_endpoint" "s3" {
  vpc_id          = aws_vpc.own.id
  service_name    = "com.amazonaws.${var.region}.s3"
  route_table_ids = [aws_route_table.private.id]
}

resource "aws_security_group" "nodes" {
  name        = "${var.name}-nodes"
  description = "DistroML nodes"
  vpc_id      = aws_vpc.own.id
}

resource "aws_vpc_security_group_ingress_rule" "nodes" {
  description                  = "Peer links, and ranks on any port"
  security_group_id            = aws_security_group.nodes.id
  referenced_security_group_id = aws_security_group.nodes.id
  ip_protocol                  = "-1"
}

resource "aws_vpc_security_group_ingress_rule" "api" {
  for_each          = toset(concat([var.network], var.client_networks))
  description       = "The API"
  security_group_id = aws_security_group.nodes.id
  cidr_ipv4         = each.key
  ip_protocol       = "tcp"
  from_port         = 8101
  to_port           = 8101
}

resource "aws_vpc_security_group_egress_rule" "all" {
  security_group_id = aws_security_group.nodes.id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
}
