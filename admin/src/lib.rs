//! An axum router to see and steer a handover cluster.
