"""Export of node logs and rank output in the Elastic Common Schema (ECS), for log shippers."""
