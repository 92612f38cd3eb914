"""Random fault schedules against real jobs on real nodes. Results must equal an undisturbed run's, bit for bit."""
