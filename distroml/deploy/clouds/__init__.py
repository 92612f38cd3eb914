"""The provider that starts and ends hosts on AWS, GCP and Azure, for the clusters that ``deploy/clouds`` makes."""
